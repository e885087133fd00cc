FROM busybox
COPY --from=alpine /usr/bin/musl-hello /borrowed/
