FROM busybox AS base
ENV MODE=base
WORKDIR /app
EXPOSE 80
CMD ["base"]
RUN echo base > file
FROM base
RUN echo "$MODE child" >> file
