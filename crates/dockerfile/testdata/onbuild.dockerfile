FROM busybox AS template
ONBUILD COPY a.txt /triggered/
ONBUILD RUN echo ran > /triggered/run
FROM template
RUN ls /triggered > /seen
