FROM busybox
WORKDIR /app
COPY a.txt .
COPY ./b.txt sub/
COPY /dir/one.txt ../up.txt
