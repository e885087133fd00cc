# with contexts web=pkg/web
FROM busybox
COPY --from=web . /web
