FROM busybox
RUN --network=none echo offline > /out
