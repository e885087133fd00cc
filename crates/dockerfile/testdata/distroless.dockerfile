FROM distroless
COPY --chown=nonroot:nonroot dir /home/app
WORKDIR /home/app
USER nonroot
RUN ["/busybox", "touch", "made"]
ENTRYPOINT ["/busybox", "httpd", "-f"]
