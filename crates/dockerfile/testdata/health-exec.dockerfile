FROM busybox
HEALTHCHECK CMD ["check", "--quick"]
