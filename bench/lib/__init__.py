"""The modules and unit tests of the commands in bench/: one package per command, and `common` for shared modules."""
