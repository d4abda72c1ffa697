"""Publishes the C++ API reference, and files from outside docs/, so that the same links work on the site and
in the repository. Also typesets the equations.
"""

import html
import re
import subprocess
import tempfile
from pathlib import Path

from latex2mathml.converter import convert
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File
from nbconvert import MarkdownExporter

ROOT = Path(__file__).resolve().parents[1]
PUBLISHED = [
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "gossip/PROTOCOL.md",
    "kernels/FORMAT.md",
    "runtime/control/PROTOCOL.md",
    "include/gossamer/*.h",
    "examples/*/*.cc",
    "examples/*/*.ipynb",
    "examples/*/*.py",
    "examples/*/*.yaml",
]
# An equation as the extension arithmatex marks it: a span for $...$, and a div for $$...$$.
EQUATION = re.compile(r'<(span|div) class="arithmatex">\\[(\[](.*?)\\[)\]]</\1>', re.DOTALL)


def cpp_reference(config):
    """Yields the pages that Doxygen generates from the public headers."""
    with tempfile.TemporaryDirectory() as directory:
        settings = f'@INCLUDE = tools/Doxyfile\nOUTPUT_DIRECTORY = "{directory}"\nHTML_OUTPUT = cpp-api\n'
        subprocess.run(["doxygen", "-"], input=settings, text=True, cwd=ROOT, check=True)
        for path in sorted(filter(Path.is_file, Path(directory).rglob("*"))):
            yield File.generated(config, path.relative_to(directory).as_posix(), content=path.read_bytes())


def on_files(files, config):
    for file in cpp_reference(config):
        files.append(file)
    for pattern in PUBLISHED:
        for path in sorted(ROOT.glob(pattern)):
            files.append(File.generated(config, path.relative_to(ROOT).as_posix(), abs_src_path=str(path)))
            if path.suffix == ".ipynb":
                for name, content in render_notebook(path).items():
                    files.append(File.generated(config, name, content=content))
    return files


def render_notebook(path):
    """Returns a page with the notebook's stored outputs, and its pictures, by their paths on the site."""
    page, resources = MarkdownExporter().from_filename(path, resources={"unique_key": path.stem})
    page += f"\n[Download this notebook]({path.name})\n"
    directory = path.parent.relative_to(ROOT).as_posix()
    return {
        f"{directory}/{name}": data
        for name, data in {f"{path.stem}.md": page, **resources["outputs"]}.items()
    }


def on_page_markdown(markdown, page, **_):
    """Adjusts links that enter or leave docs/, which the site merges with the repository root."""
    if page.file.generated_by:
        return re.sub(r"(\]\((?:\.\./)*)docs/", r"\1", markdown)
    inside_docs = "../" * page.file.src_uri.count("/")
    return markdown.replace(f"]({inside_docs}../", f"]({inside_docs}").replace(".ipynb)", ".md)")


def on_page_content(content, page, **_):
    """Converts the equations to MathML, which browsers render without scripts or downloads."""

    def typeset(match):
        tag, latex = match[1], html.unescape(match[2])
        mathml = convert(latex, display="block" if tag == "div" else "inline")
        if "\\" in mathml:  # the converter copies the commands that it does not know
            raise PluginError(f"{page.file.src_uri}: unknown LaTeX command in {latex}")
        return f'<{tag} class="arithmatex">{mathml}</{tag}>'

    return EQUATION.sub(typeset, content)
