"""Compile the proto definitions of etcd's API: python -m scripts.protos

The result is kept in the repository, so that neither a checkout nor a build needs protoc.
"""

import subprocess
import sys
from pathlib import Path

FOLDER = Path(__file__).parent.parent / "actors/web/etcd/grpc/proto"


def compile_to(target: Path) -> None:
    """Write the descriptors of all definitions, each file after those that it imports."""
    protoc = [sys.executable, "-m", "grpc_tools.protoc", "--proto_path=.", "--include_imports"]
    files = sorted(path.name for path in FOLDER.glob("*.proto"))
    subprocess.run([*protoc, f"--descriptor_set_out={target}", *files], cwd=FOLDER, check=True)


if __name__ == "__main__":
    compile_to(FOLDER / "compiled.binpb")
