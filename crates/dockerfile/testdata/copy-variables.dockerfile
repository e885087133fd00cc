FROM busybox
ARG NAME=a OWNER=12:34
ENV TARGET=/opt/app
COPY --chown=$OWNER ${NAME}.txt $TARGET/
