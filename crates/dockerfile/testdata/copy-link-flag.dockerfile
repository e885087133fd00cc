FROM busybox
COPY --link dir /linked
