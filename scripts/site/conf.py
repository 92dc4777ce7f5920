"""Sphinx's settings for `make docs`.  It reads the checkout as it is, so that relative links mean the same in both."""

from transport.version import __version__

project = "Quorate"
release = __version__

extensions = ["myst_parser", "scripts.site.navigation", "scripts.site.source_links"]
root_doc = "README"
include_patterns = [
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "RELEASING.md",
    "SECURITY.md",
    "docs/*.md",
    "docs/*/*.md",
    "bench/README.md",
    "tests/*.md",
    "tests/*/*.md",
]
exclude_patterns = [".*", "build", "**/__pycache__"]
highlight_language = "text"
smartquotes = False  # it would turn --peer into a dash
myst_heading_anchors = 4

html_theme = "furo"
html_title = f"Quorate {release}"
html_static_path = ["site.css"]
html_css_files = ["site.css"]
html_copy_source = False
html_show_copyright = False
html_use_index = False
