"""The steps of tools/wheel that concern the third-party libraries of the active conda environment.

Usage:
    wheel_libraries.py patch DIRECTORY   writes the copies that the wheel bundles instead of the originals
    wheel_libraries.py license WHEEL     adds the libraries' licenses, before auditwheel bundles them
    wheel_libraries.py check WHEEL       fails if the finished wheel still refers to the environment
"""

import importlib.metadata
import json
import os
import shutil
import sys
import zipfile
from pathlib import Path

import lief

PREFIX = Path(os.environ["CONDA_PREFIX"])
# The conda packages that are bundled or compiled in.
PACKAGES = [
    "cli11",
    "eigen",
    "fmt",
    "libabseil",
    "libboost-headers",
    "libhwy",
    "libprotobuf",
    "libutf8proc",
    "nlohmann_json",
    "openssl",
    "spdlog",
    "xxhash",
    "yaml-cpp",
]
NOTICE = """\
These libraries are part of this wheel. conda-forge and PyPI say where to get their sources.
Some binaries were modified: one import of Highway is optional, Protocol Buffers and Abseil import older
equivalents of two functions of libstdc++, and OpenSSL has other default directories.
"""
# Functions for which conda-forge's packages ask a newer libstdc++ than manylinux_2_28 has, and what they get
# instead.
OLDER_IMPORTS = {
    # An impossibly large allocation threw std::bad_alloc before GCC 11, and now throws a subclass of it.
    "_ZSt28__throw_bad_array_new_lengthv": "_ZSt17__throw_bad_allocv",
    # GCC 12 gave std::condition_variable::wait() a new version, from which a thread can be cancelled.
    "_ZNSt18condition_variable4waitERSt11unique_lockISt5mutexE": (
        "_ZNSt18condition_variable4waitERSt11unique_lockISt5mutexE"
    ),
}


def without_prefix(binary: bytes) -> bytes:
    """Replaces the path of the environment with /usr."""
    old = bytes(PREFIX)
    return binary.replace(old, b"/usr".ljust(len(old), b"/"))  # the offsets in the binary must not change


def patch_highway(directory: Path) -> None:
    """Makes an import from the libgcc of GCC 12 optional, because manylinux_2_28 lacks it.

    Highway needs that function to print fp16 vectors. Gossamer only asks it for the CPU's features.
    """
    library = lief.ELF.parse(PREFIX / "lib/libhwy.so.1")
    symbol = library.get_dynamic_symbol("__extendhfdf2")
    symbol.binding = lief.ELF.Symbol.BINDING.WEAK
    symbol.symbol_version.as_global()
    library.find_version_requirement("libgcc_s.so.1").remove_aux_requirement("GCC_12.0.0")
    library.write(str(directory / "libhwy.so.1"))


def patch_protobuf(directory: Path) -> None:
    """Lets Protocol Buffers and the libraries that it loads work with the libstdc++ of manylinux_2_28.

    All of them are copied, because each looks for the others in its own directory.
    """
    for pattern in "libprotobuf.so", "libutf8_*.so", "libabsl_*.so":
        for path in PREFIX.glob(f"lib/{pattern}"):
            library = lief.ELF.parse(path)
            target = directory / library.get(lief.ELF.DynamicEntry.TAG.SONAME).name
            if use_older_imports(library):
                library.write(str(target))
            else:
                shutil.copy(path, target)
            target.write_bytes(without_prefix(target.read_bytes()))  # log messages name header files


def use_older_imports(library: lief.ELF.Binary) -> bool:
    """Applies ``OLDER_IMPORTS``, and returns whether the library has any of them.

    Any other import that is too new keeps its version, for which auditwheel then rejects the wheel.
    """
    symbols = [symbol for symbol in library.imported_symbols if symbol.name in OLDER_IMPORTS]
    previous_versions = imported_versions(library)
    for symbol in symbols:
        symbol.name = OLDER_IMPORTS[symbol.name]
        symbol.symbol_version.as_global()  # accepts whichever version the host's library has
    for version in previous_versions - imported_versions(library):
        library.find_version_requirement("libstdc++.so.6").remove_aux_requirement(version)
    return bool(symbols)


def imported_versions(library: lief.ELF.Binary) -> set[str]:
    """Returns the symbol versions that the library's imports ask for, such as GLIBCXX_3.4.29."""
    versions = [symbol.symbol_version for symbol in library.imported_symbols if symbol.has_version]
    return {version.symbol_version_auxiliary.name for version in versions if version.has_auxiliary_version}


def patch_openssl(directory: Path) -> None:
    """Moves OpenSSL's default directories from the environment to /usr.

    Its configuration can load modules, so whoever owns that path could run code in the jobs of all users.
    """
    library = (PREFIX / "lib/libcrypto.so.3").read_bytes()
    (directory / "libcrypto.so.3").write_bytes(without_prefix(library))
    shutil.copy(PREFIX / "lib/libssl.so.3", directory)  # it uses the libcrypto of its own directory


def patch(directory: Path) -> None:
    patch_highway(directory)
    patch_openssl(directory)
    patch_protobuf(directory)


def read_licenses() -> dict[str, bytes]:
    """Returns the texts by their relative paths."""
    texts = {"NOTICE": NOTICE.encode()}
    for package in PACKAGES:
        [record] = PREFIX.glob(f"conda-meta/{package}-[0-9]*.json")
        directory = Path(json.loads(record.read_text())["extracted_package_dir"], "info/licenses")
        if not directory.is_dir():
            sys.exit(f"conda's package cache no longer has {directory}; remove {PREFIX}, and retry")
        for path in directory.iterdir():
            texts[f"{record.stem}/{path.name}"] = path.read_bytes()

    nanobind = {path.name: path for path in importlib.metadata.files("nanobind")}
    texts["nanobind/LICENSE"] = nanobind["LICENSE"].read_binary()
    first_comment, _, _ = nanobind["robin_map.h"].read_binary().partition(b"#")
    texts["robin-map/LICENSE"] = first_comment
    return texts


def add_licenses(wheel: Path) -> None:
    """Leaves the wheel's RECORD as it is, because auditwheel writes a new one."""
    with zipfile.ZipFile(wheel, "a") as archive:
        [metadata] = [Path(name).parent for name in archive.namelist() if name.endswith(".dist-info/WHEEL")]
        for name, text in read_licenses().items():
            archive.writestr(f"{metadata}/licenses/third-party/{name}", text)


def check(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        for name in archive.namelist():
            if bytes(PREFIX) in archive.read(name):
                sys.exit(f"{name} refers to {PREFIX}, which may belong to another user on other hosts")


if __name__ == "__main__":
    step, path = sys.argv[1:]
    {"patch": patch, "license": add_licenses, "check": check}[step](Path(path))
