FROM busybox
RUN mkdir -p /a/b /c && echo 1 > /a/b/f && echo 2 > /c/f && echo 3 > /gone
RUN rm -r /a /gone /c && mkdir /a && echo new > /a/new && echo file > /c
RUN rm /bin/vi
