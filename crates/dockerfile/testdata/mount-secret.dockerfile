# with secrets token
FROM busybox
RUN --mount=type=secret,id=token wc -c < /run/secrets/token > /length
RUN --mount=type=secret,id=token,target=/etc/token,uid=12,mode=0440 stat -c '%u %a' /etc/token > /access
RUN --mount=type=secret,id=absent test -e /run/secrets/absent || touch /optional
