"""The benchmarks. Each case is a function that yields the rows of a table, and its docstring describes the method."""
