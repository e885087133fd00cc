FROM busybox
COPY dir /content
COPY dir/ /slash/
COPY dir/sub a.txt /mixed/
COPY pkg/web /content
