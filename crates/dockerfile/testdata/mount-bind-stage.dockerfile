FROM busybox AS tools
RUN mkdir /tools && echo built > /tools/result
FROM busybox
RUN --mount=type=bind,from=tools,source=/tools,target=/mnt/tools cp /mnt/tools/result /result
