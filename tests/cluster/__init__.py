"""This folder is a package so that its control plane stops before the worker goes on to other tests."""
