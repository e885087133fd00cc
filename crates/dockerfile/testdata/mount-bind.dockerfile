FROM busybox
RUN --mount=type=bind,source=dir,target=/src cp -r /src/sub /copied
RUN --mount=source=a.txt,target=/etc/input cat /etc/input > /read
RUN --mount=type=bind,source=dir,target=/src touch /src/new 2>/dev/null || touch /read-only
