FROM busybox
ENV A=1
ENV A=2 B=$A
ENV C=$A PATH=/app/bin:$PATH
RUN echo "$A $B $C $PATH" > /out
