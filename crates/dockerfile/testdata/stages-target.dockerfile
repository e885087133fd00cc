# with target wanted
FROM busybox AS unused
RUN false
FROM busybox AS wanted
RUN touch /wanted
FROM wanted
RUN false
