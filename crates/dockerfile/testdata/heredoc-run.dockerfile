FROM busybox
ENV NAME=value
RUN <<EOF
mkdir /out
# The shell sees this comment.
echo "$NAME" > /out/first
echo second > /out/second
EOF
