#!/bin/sh
# Takes a C compiler's arguments, and writes an empty object file.
for argument; do
    case $argument in
    # Only Microsoft's compiler accepts this, and the caller tells them apart by it.
    '-?') exit 1 ;;
    *.o) : >"$argument" ;;
    esac
done
