FROM busybox
RUN mkdir -m 1770 /m && cd /m && echo x > f && chown 12:34 f && chmod 4750 f && ln f hard && ln -s ../nowhere soft
RUN chown -h 5:6 /m/soft && mkfifo /m/pipe
