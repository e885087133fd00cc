FROM busybox
ARG PORT=8080
MAINTAINER The web team
LABEL one=1 "two words"="a b" port=$PORT
EXPOSE $PORT 53/udp 443/tcp
VOLUME ["/tmp"]
STOPSIGNAL SIGQUIT
