FROM busybox AS assets
RUN mkdir /built && echo built > /built/asset
FROM busybox
WORKDIR /src
RUN --mount=type=bind,target=. --mount=from=assets,source=/built,target=./dir/sub cat a.txt dir/sub/* > /seen
