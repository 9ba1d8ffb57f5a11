"""The Debian package: dep2p with its libraries in /opt/dep2p, on the system's Python.

Debian lacks some libraries, and its trio is too old. The libraries are the locked ones: from this environment for this
processor, and from their wheels for another. The package fits the version of Python with which it was built.
"""

import subprocess
import sys
import tempfile
import zipfile
from importlib.metadata import distributions
from pathlib import Path
from string import Template

import manual_pages
import sbom

from dep2p import __version__

HERE = Path(__file__).resolve().parent
PYTHON = f"python{sys.version_info.major}.{sys.version_info.minor}"
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
"""The processors of a release, as Debian and as wheels name them."""
GLIBC_MINOR = 36
"""Debian 12 has glibc 2.36."""
COMPLETIONS = {
    "bash": "bash-completion/completions/dep2p",
    "zsh": "zsh/vendor-completions/_dep2p",
    "fish": "fish/vendor_completions.d/dep2p.fish",
}


def write(path: Path, content: str | bytes, mode: int = 0o644) -> None:
    """Write a file, with its folders."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    path.chmod(mode)


def output(*words: str) -> str:
    """Return what a program prints."""
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout


def own_architecture() -> str:
    """Return Debian's name of this machine's processor."""
    return output("dpkg", "--print-architecture").strip()


def install_libraries(pins: Path, architecture: str, folder: str) -> None:
    """Do the locked installation of a release for another processor. It fails if a library would need a compiler."""
    # pip does not take the tag of one glibc to include the older ones.
    tags = [*(f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR, 16, -1)), "manylinux2014"]
    output(
        *(sys.executable, "-m", "pip", "install", "--no-deps", "--no-compile", "--only-binary=:all:"),
        *(f"--platform={tag}_{MACHINES[architecture]}" for tag in tags),
        *(f"--find-links={pins.parent}", f"--requirement={pins}", f"--target={folder}"),
    )


def add_environment(home: Path, wheel: Path, search_path: list[str]) -> None:
    """Make a virtual environment with the wheel and what it needs. Byte code is made at the installation."""
    libraries, locked = home / "lib" / PYTHON / "site-packages", sbom.locked()
    for name in sbom.dependencies().keys() - {"dep2p"}:
        installed = next(iter(distributions(name=name, path=search_path)))
        if installed.version != locked[name][0]:
            sys.exit(f"{name} is {installed.version} here, and {locked[name][0]} in the lock: make clean setup")
        for file in installed.files or ():
            # RECORD has the hashes of scripts with this environment's path in them.
            if file.suffix != ".pyc" and file.name != "RECORD" and not file.parts[0].endswith(("..", "-stubs")):
                write(libraries / file, file.read_binary())
    with zipfile.ZipFile(wheel) as own:
        own.extractall(libraries)
    write(home / "pyvenv.cfg", "home = /usr/bin\ninclude-system-site-packages = false\n")
    (home / "bin").mkdir()
    (home / "bin/python").symlink_to(f"/usr/bin/{PYTHON}")


def build(wheel: Path, out: Path, architecture: str, search_path: list[str]) -> Path:
    """Write the package into ``out``, with the libraries in the folders of ``search_path``, and return its path."""
    package = out / f"dep2p_{__version__}_{architecture}.deb"
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder, "root")
        share = root / "usr/share"
        add_environment(root / "opt/dep2p", wheel, search_path)
        write(root / "usr/bin/dep2p", "#!/opt/dep2p/bin/python -I\nfrom dep2p.cli.main import main\n\nmain()\n", 0o755)
        write(
            root / "lib/systemd/system/dep2p.service",
            (HERE / "dep2p.service").read_text().replace("/usr/local/bin/", "/usr/bin/"),
        )
        write(root / "usr/lib/sysctl.d/30-dep2p.conf", (HERE / "debian/sysctl.conf").read_text())
        libraries = "\nEach library has its licence in its folder NAME.dist-info below /opt/dep2p/lib.\n"
        write(share / "doc/dep2p/copyright", (HERE.parent / "LICENSE").read_text() + libraries)
        for path in (*HERE.glob("prometheus/*.yml"), *HERE.glob("grafana/*.json")):
            write(share / "dep2p" / path.relative_to(HERE), path.read_bytes())
        manual_pages.write_pages(share / "man/man1")
        for shell, place in COMPLETIONS.items():
            write(share / place, output(sys.executable, "-m", "dep2p", "completion", "show", shell))
        size_kib = sum(path.lstat().st_size for path in root.rglob("*") if not path.is_dir()) // 1024
        control = Template((HERE / "debian/control").read_text())
        write(
            root / "DEBIAN/control",
            control.substitute(
                version=__version__,
                architecture=architecture,
                python=PYTHON,
                glibc_minor=GLIBC_MINOR,
                size_kib=size_kib,
            ),
        )
        for script in ("postinst", "prerm", "postrm"):
            write(root / "DEBIAN" / script, (HERE / "debian" / script).read_text(), 0o755)
        output("dpkg-deb", "--root-owner-group", "-Zzstd", "--build", str(root), str(package))
    return package
