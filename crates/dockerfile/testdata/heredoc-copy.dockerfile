FROM busybox
COPY <<EOF /etc/motd
Hello, "world".
EOF
COPY --chmod=755 <<'first' <<'second' /scripts/
echo $1
first
echo $2
second
