FROM busybox
ENV FILE=app.tar.gz
ENV A=${FILE#*.} B=${FILE##*.} C=${FILE%.*} D=${FILE%%.*}
