# with ignore *
# with ignore !a.txt
# with ignore !dir
# with ignore dir/sub/*.log
FROM busybox
COPY . /context
