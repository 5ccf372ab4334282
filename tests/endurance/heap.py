"""Counts the bytes that a running process has allocated, by reading the page headers of mimalloc 3.7.

Resident memory can't show a small leak, because the freed memory that mimalloc retains varies by tens of MiB.
"""

import collections
import functools
import os
import struct
import subprocess

# mimalloc's page map has a table for each 512 MiB of addresses, which points to a page header for each 64 KiB.
TABLE_SPAN_BYTES = 512 << 20
TABLE = struct.Struct("8192Q")
POINTER = struct.Struct("Q")
# The offset of `sealed_once.page_map` in `mi_process_t`.
PAGE_MAP_OFFSET = 64
# The offset of `submaps` in `mi_page_map_t`.
TABLES_OFFSET = 88
# The fields `block_size`, the used blocks in `xused`, and `xthread_free` of `mi_page_t`.
PAGE_HEADER = struct.Struct("32x Q H 22x Q")
OWNED_FLAG = 1


def allocated_bytes(pid):
    """Returns the allocated bytes for each block size. The process keeps running, so the result is approximate.

    Raises `OSError` if the process has exited, or has changed a list during the reading.
    """
    allocated = collections.Counter()
    with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        for header in page_headers(pid, memory):
            block_bytes, used_blocks, freed_block = read(memory, header, PAGE_HEADER)
            # A block that another thread has freed counts as used until the page's thread collects it.
            freed_block &= ~OWNED_FLAG
            while freed_block and used_blocks:
                used_blocks -= 1
                (freed_block,) = read(memory, freed_block, POINTER)
            allocated[block_bytes] += used_blocks * block_bytes
    return allocated


def page_headers(pid, memory):
    """Returns the addresses of all page headers."""
    executable = os.readlink(f"/proc/{pid}/exe")
    load_address = None
    table_numbers = set()
    with open(f"/proc/{pid}/maps") as mappings:
        for mapping in mappings:
            addresses, permissions, *_ = mapping.split()
            start, end = (int(address, 16) for address in addresses.split("-"))
            if load_address is None and executable in mapping:
                load_address = start
            if permissions.startswith("rw"):
                table_numbers.update(range(start // TABLE_SPAN_BYTES, (end - 1) // TABLE_SPAN_BYTES + 1))
    if load_address is None:
        raise ProcessLookupError(pid)

    (page_map,) = read(memory, load_address + page_map_offset(executable), POINTER)
    headers = set()
    for number in table_numbers:
        (table,) = read(memory, page_map + TABLES_OFFSET + number * POINTER.size, POINTER)
        if table:
            headers.update(read(memory, table, TABLE))
    return headers - {0}


@functools.cache
def page_map_offset(executable):
    symbols = subprocess.run(["nm", "--no-sort", executable], capture_output=True, text=True)
    for line in symbols.stdout.splitlines():
        if line.endswith(" _mi_process"):
            return int(line.split()[0], 16) + PAGE_MAP_OFFSET
    raise OSError(f"{executable} lacks the symbols of mimalloc 3.7")


def read(memory, address, layout):
    try:
        return layout.unpack(os.pread(memory.fileno(), layout.size, address))
    except (OverflowError, struct.error) as error:
        raise OSError(f"can't read address {address:#x}") from error
