FROM busybox
COPY *.txt /texts/
COPY ?.txt optional* /short/
COPY [ab].tx[t] /class/
COPY pkg/* /flattened/
COPY .h* /hidden/
