FROM busybox
SHELL ["/bin/sh", "-u", "-c"]
RUN echo "$-" | grep -o u > /options
