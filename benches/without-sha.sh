#!/usr/bin/env bash
# Copies an x86-64 cellfs program so that the copy does not use the processor's SHA instructions.
# For benchmarks only: the copy hashes as on a processor that has AVX but lacks those instructions.
#
#   benches/without-sha.sh PROGRAM COPY
#
# ring selects its routine at run time and has no switch, so the copy's routine for SHA instructions
# starts with a jump to the AVX routine. Both take the same arguments.
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=packaging/common.sh
. packaging/common.sh
expect_operands 2 2 "$@"
cd "$caller_directory"
program=$1 copy=$2

address() { nm "$program" | awk -v name="sha256_block_data_order_$1\$" '$3 ~ name { print "0x" $1 }'; }
from=$(address hw) to=$(address avx)
if [ -z "$from" ] || [ -z "$to" ]; then
    echo "$program has no symbols, or does not have ring's x86-64 routines for SHA-256" >&2
    exit 1
fi
read -r _ _ _ text_address _ text_offset _ < <(objdump -h "$program" | grep ' \.text ')

cp "$program" "$copy"
distance=$((to - from - 5))
jump=$(printf '\\x%02x' 0xe9 $((distance & 255)) $((distance >> 8 & 255)) \
    $((distance >> 16 & 255)) $((distance >> 24 & 255)))
printf %b "$jump" | dd of="$copy" bs=1 seek=$((from - 0x$text_address + 0x$text_offset)) conv=notrunc status=none
