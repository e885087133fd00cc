FROM busybox
ADD files.tar /plain
ADD files.tar.gz /compressed/
