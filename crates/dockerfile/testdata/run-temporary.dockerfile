FROM busybox
RUN echo kept > /tmp/download && mkdir -p /run/app && echo 1 > /run/app/pid
RUN cp /tmp/download /seen && cp /run/app/pid /pid
