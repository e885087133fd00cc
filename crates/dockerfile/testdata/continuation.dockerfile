FROM busybox
  run echo one \
# A comment inside an instruction.

    two > /out # and one for the shell
EnV A=first\
second
