# escape=`
FROM busybox
ENV FIRST=one `
    SECOND=two
RUN printf '%s\n' "$FIRST" `
    "$SECOND" > /out
