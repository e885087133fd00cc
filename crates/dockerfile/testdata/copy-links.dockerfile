FROM busybox
COPY link.txt /followed
COPY dirlink/one.txt /through
RUN mkdir /real && ln -s /real /alias
COPY a.txt /alias/
