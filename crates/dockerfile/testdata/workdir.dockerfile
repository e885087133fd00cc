FROM busybox
WORKDIR /srv
WORKDIR app/sub
ENV NEXT=other
WORKDIR ../$NEXT
RUN pwd > here
WORKDIR /empty
