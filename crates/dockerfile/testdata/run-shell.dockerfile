FROM busybox
RUN mkdir /out && echo "$0 $(pwd) $(id -u) $(umask) $HOME" > /out/seen
RUN false; echo "no -e" > /out/continued
