"""Mutation testing: change the code in one place at a time, and report the changes that no test notices.

`areas.py` names the files and their tests. `python.py` and `lua_and_sql.py` list the mutants, `judge.py` decides
whether the tests kill one, and `session.py` runs the tests. `isolation.py` hides all other processes from them.
tests/README.md explains how to use the results.
"""
