// Hides the instructions for AES and SHA from a program, because the Raspberry Pi 4 lacks them and every
// processor of QEMU has them. The libraries of cellfs choose their routines by this call.
#include <sys/auxv.h>

extern unsigned long __getauxval(unsigned long type);

unsigned long getauxval(unsigned long type) {
    unsigned long value = __getauxval(type);
    if (type == AT_HWCAP) {
        value &= ~(HWCAP_AES | HWCAP_PMULL | HWCAP_SHA1 | HWCAP_SHA2 | HWCAP_SHA3 | HWCAP_SHA512);
    }
    return value;
}
