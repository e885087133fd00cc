FROM busybox
ENV SET=yes EMPTY=
ENV A=${SET:-no} B=${EMPTY:-no} C=${UNSET:-$SET} D=${SET:+alt} E=${UNSET:+alt} F=${SET}s G=$UNSET
