FROM busybox
RUN mkdir /scratch
RUN --mount=type=tmpfs,target=/scratch echo lost > /scratch/file && ls /scratch > /seen
