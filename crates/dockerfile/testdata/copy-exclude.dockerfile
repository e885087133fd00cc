FROM busybox
COPY --exclude=**/*.log --exclude=**/one.txt dir /out/
