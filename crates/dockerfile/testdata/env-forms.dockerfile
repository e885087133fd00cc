FROM busybox
ENV OLD two  words
ENV A="x y" B=x\ y C='$OLD' D="$OLD" E= F="say \"hi\"" G=\$OLD
RUN echo "$OLD|$A|$B|$C|$D|$E|$F|$G" > /out
