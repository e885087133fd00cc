FROM busybox AS parent
ARG LEVEL=3
FROM parent
RUN echo "${LEVEL-unset}" > /out
