ARG BASE=busybox
ARG SHARED=global HIDDEN=secret
FROM $BASE
RUN echo "${SHARED-unset}" > /before
ARG SHARED
RUN echo "$SHARED ${HIDDEN-unset}" > /after
