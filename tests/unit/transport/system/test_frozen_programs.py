"""Tools such as PyInstaller pack only the modules that they find in import statements."""

from modulefinder import ModuleFinder

import pytest

from transport.system import memory, resources, tcp


@pytest.mark.parametrize(
    ("module", "needed"), [(memory, "resource"), (resources, "resource"), (tcp, "fcntl"), (tcp, "termios")]
)
def test_a_module_that_windows_lacks_is_found_for_a_frozen_program(module, needed):
    """Most builds of Python have these in files of their own."""
    finder = ModuleFinder(path=[])
    finder.run_script(module.__file__)

    assert needed in {*finder.modules, *finder.badmodules}
