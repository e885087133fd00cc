FROM busybox
ENV NAME=value
RUN cat <<ONE > /one && cat <<'TWO' > /two
expanded $NAME
ONE
literal $NAME
TWO
