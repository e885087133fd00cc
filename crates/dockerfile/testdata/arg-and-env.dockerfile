# with args A=given
FROM busybox
ARG A=argument
ENV A=variable B=variable
ARG B=argument
RUN echo "$A $B" > /out
