FROM busybox
CMD ["first"]
CMD ["--port", "$PORT"]
ENTRYPOINT exec server "$@"
