#!/bin/sh
# Stands in for Microsoft's linker and librarian, with LLD and MinGW's C runtime. Run it with a command, such as
# `cargo build --target x86_64-pc-windows-msvc`, to give that the toolchain. OAST_CROSS_RUST is `bin` in the
# environment of packages.txt.
set -eu
here=$(dirname "$(realpath "$0")")
lld=$(rustc --print target-libdir)/../bin/rust-lld
gcc=x86_64-w64-mingw32-gcc

case $1 in
cargo)
    export CARGO_TARGET_X86_64_PC_WINDOWS_MSVC_LINKER="$here/toolchain.sh"
    export CARGO_TARGET_X86_64_PC_WINDOWS_MSVC_RUSTFLAGS="-C linker-flavor=msvc"
    export AR_x86_64_pc_windows_msvc="$here/toolchain.sh"
    export CC_x86_64_pc_windows_msvc=$gcc RUSTC="$OAST_CROSS_RUST/rustc"
    exec "$OAST_CROSS_RUST/$@"
    ;;
rustc)
    exec "$OAST_CROSS_RUST/$@" -C linker="$here/toolchain.sh" -C linker-flavor=msvc
    ;;
-out:* | -nologo)
    exec "$lld" -flavor link /lib "$@"
    ;;
@*)
    # rustc passes a long command line in a file: UTF-16, with one quoted argument per line.
    iconv --from-code UTF-16 --to-code UTF-8 "${1#@}" | xargs --exit --max-chars 1000000 "$0"
    exit
    ;;
esac

for argument; do
    shift
    case $argument in
    /defaultlib:* | /DEBUG | /NATVIS:* | legacy_stdio_definitions.lib) continue ;;
    */*) ;;
    *.lib)
        found=$($gcc -print-file-name="lib${argument%.lib}.a")
        if [ -f "$found" ]; then argument=$found; fi
        ;;
    esac
    set -- "$@" "$argument"
done
for file in crt2.o libmingw32.a libmingwex.a libucrt.a libkernel32.a libgcc.a; do
    set -- "$@" "$($gcc -print-file-name=$file)"
done
# Only the first of these symbols of Microsoft's runtime is ever called or read.
exec "$lld" -flavor link -lldmingw /nodefaultlib /subsystem:console /entry:mainCRTStartup "$@" \
    /alternatename:__chkstk=___chkstk_ms /include:___chkstk_ms \
    '/alternatename:??_7type_info@@6B@=__ImageBase' /alternatename:_fltused=__ImageBase \
    /alternatename:__image_base__=__ImageBase
