FROM busybox
RUN mkdir -m 700 /kept && echo old > /kept/one.txt && chown -R 7:7 /kept && echo own > /kept/own
COPY dir /kept
