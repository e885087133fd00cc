FROM busybox
WORKDIR /build
RUN --mount=type=bind,source=dir,target=/build,rw echo changed > one.txt && cp one.txt /result
RUN --mount=type=bind,source=dir,target=/build cp one.txt /original
