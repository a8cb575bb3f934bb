"""This folder is a package so that its nodes stop before the worker goes on to other tests."""
