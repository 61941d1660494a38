"""The `mesh` command of the meshbus wheel. It is a package of its own, so that it need not import the client."""

import os
import sys


def main():
    binary = os.path.join(os.path.dirname(__file__), "mesh")
    os.execv(binary, [binary, *sys.argv[1:]])
