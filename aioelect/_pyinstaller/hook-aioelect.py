"""Lists the parts of aioelect that PyInstaller can't find by following import statements."""

from PyInstaller.utils.hooks import collect_data_files, collect_submodules

datas = collect_data_files("aioelect", includes=["**/*.lua", "**/*.sql"])

# Stores and database drivers are imported by name. Importing one fails if its extra is not installed.
hiddenimports = [
    *collect_submodules("aioelect.stores", on_error="ignore"),
    *collect_submodules("aioelect.fencing", on_error="ignore"),
]
