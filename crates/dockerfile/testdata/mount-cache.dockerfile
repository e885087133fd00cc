FROM busybox
RUN --mount=type=cache,id=compared,target=/cache echo cached > /cache/entry
RUN --mount=type=cache,id=compared,target=/other,sharing=shared cp /other/entry /seen
RUN --mount=type=cache,target=/owned,uid=12,gid=34,mode=0700 stat -c '%u %g %a' /owned > /access
