# with ignore b.txt
# with ignore dir/sub
FROM busybox
COPY ?.txt /texts/
COPY dir /dir
