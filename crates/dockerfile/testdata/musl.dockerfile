FROM alpine
RUN musl-hello > /greeting
CMD ["musl-hello"]
