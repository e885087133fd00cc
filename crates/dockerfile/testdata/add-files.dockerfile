FROM busybox
ADD a.txt dir /added/
COPY files.tar /packed/
