FROM busybox
COPY --parents pkg/*/package.json /all/
COPY --parents pkg/./web/index.js /pivot/
