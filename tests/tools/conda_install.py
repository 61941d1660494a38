"""Usage: conda_install.py PREFIX SPEC... Installs conda-forge packages and their dependencies."""

import asyncio
import os
import sys

from rattler import VirtualPackage, install, solve


async def main(prefix, *specs):
    records = await solve(["conda-forge"], specs, virtual_packages=VirtualPackage.detect())
    await install(records, target_prefix=prefix, show_progress=False)


asyncio.run(main(*sys.argv[1:]))
# Skip interpreter shutdown: rattler's worker threads can abort the process during it.
os._exit(0)
