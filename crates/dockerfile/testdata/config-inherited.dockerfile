FROM configured
ENV EXTRA=$FROM_BASE-more
LABEL added=yes
EXPOSE 90
RUN echo "$(pwd) $(id -u) $FROM_BASE" > /tmp/seen
