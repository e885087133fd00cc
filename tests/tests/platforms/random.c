/* bcryptprimitives.dll for Wine 8, which lacks it. Rust's standard library gets its random bytes there. */
#include <windows.h>
#include <ntsecapi.h>

__declspec(dllexport) BOOL ProcessPrng(BYTE *bytes, SIZE_T count) {
    return RtlGenRandom(bytes, (ULONG)count);
}
