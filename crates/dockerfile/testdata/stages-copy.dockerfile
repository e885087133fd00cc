FROM busybox AS Build
RUN mkdir -p /out/sub && echo built > /out/sub/app && chown -R 12:34 /out/sub && ln -s sub/app /out/link
FROM busybox
RUN echo second > /second
FROM busybox
COPY --from=Build /out /kept
COPY --from=0 --chown=0:0 /out/sub/app /reowned
COPY --from=1 /sec* /
