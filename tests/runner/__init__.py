"""The runner behind `make test`, `make test-all` and `make bench`."""
