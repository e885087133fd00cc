FROM configured
ENTRYPOINT ["other"]
