# with ignore #a.txt
# with ignore *.tar*
# with ignore /b.txt
# with ignore **/*.log
# with ignore pkg/web/
FROM busybox
COPY . /context
