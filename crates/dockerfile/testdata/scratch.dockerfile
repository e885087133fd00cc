FROM busybox AS source
FROM scratch
COPY --from=source /bin/busybox /busybox
RUN ["/busybox", "touch", "/made"]
ENTRYPOINT ["/busybox"]
