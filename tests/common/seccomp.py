"""seccomp.py NUMBER ARGUMENT COMMAND...: runs a command under a seccomp filter.

The system call NUMBER fails with EPERM if its first argument is ARGUMENT.
"""

import ctypes
import errno
import os
import struct
import sys

# See seccomp(2).
PR_SET_SECCOMP, MODE_FILTER = 22, 2
LOAD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
NUMBER_OFFSET, ARGUMENT_OFFSET = 0, 16
ERRNO, ALLOW = 0x00050000, 0x7FFF0000

program = [
    (LOAD, 0, 0, NUMBER_OFFSET),
    (JUMP_IF_EQUAL, 0, 3, int(sys.argv[1])),
    (LOAD, 0, 0, ARGUMENT_OFFSET),
    (JUMP_IF_EQUAL, 0, 1, int(sys.argv[2])),
    (RETURN, 0, 0, ERRNO | errno.EPERM),
    (RETURN, 0, 0, ALLOW),
]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in program))
header = struct.pack("HP", len(program), ctypes.addressof(code))
if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_SECCOMP, ctypes.c_ulong(MODE_FILTER), header) != 0:
    sys.exit(f"seccomp: {os.strerror(ctypes.get_errno())}")
os.execvp(sys.argv[3], sys.argv[3:])
