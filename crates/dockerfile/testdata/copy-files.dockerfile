FROM busybox
COPY a.txt /renamed
COPY a.txt /new/deep/
COPY a.txt b.txt run.sh /several/
COPY b.txt /etc
COPY ["with space.txt", "/with space/"]
