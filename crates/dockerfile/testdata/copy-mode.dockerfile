FROM busybox
COPY --chmod=600 a.txt /private
COPY --chmod=0750 run.sh b.txt /bin/
