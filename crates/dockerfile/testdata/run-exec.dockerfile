FROM busybox
ENV NAME=value
RUN ["mkdir", "/$NAME"]
RUN ["/bin/sh", "-c", "echo $NAME > /expanded"]
RUN [ -d /bin ] && touch /not-json
