"""Lists the mutants of a Python file, and rewrites the file so that it contains all of them, each behind a switch.

The tests then have to be imported only once, and the switches show which tests reach which mutant. A mutant forces a
condition or one of its operands, moves the boundary of a comparison, exchanges an operator, flips a Boolean argument or
result, keeps only one operand of `min()` or `max()`, catches `Exception` instead of `BaseException`, or removes a
statement. Messages, logging and code outside of functions are left alone.
"""

import ast
import re
from collections.abc import Collection, Iterator
from typing import TypeVar

from scripts.mutants.mutant import Mutant, numbered

N = TypeVar("N", bound=ast.AST)

# The supervisor runs without PYTHONPATH, so each file finds the switches by itself.
_HEADER = """
import operator as _operator, sys as _sys
_sys.path.append(__file__.rpartition("/aioelect/")[0])
import mutant_switches as _switches
"""
_REPORTING_FUNCTION = re.compile(r"__repr__|_?(warn|log)(_|$)|\w+_problem$")
_REPORTING_STATEMENT = re.compile(r"(message|why) \+?= |(\w+\.)*(logger\.\w+|_?(warn|log)(_\w+)?|emit)\(")
# Two times are never exactly equal, so the boundary of their comparison doesn't matter.
_TIME = re.compile(r"now\b|_at\b|until|timeout|ttl|seconds|elapsed|late\b|lasted|left\b|waited|limit\b|wait\b")
_COMPARISONS = {ast.Lt: "lt", ast.LtE: "le", ast.Gt: "gt", ast.GtE: "ge"}
_OPERATORS = {
    ast.Add: ("add", "sub"),
    ast.Sub: ("sub", "add"),
    ast.Mult: ("mul", "truediv"),
    ast.Div: ("truediv", "mul"),
}
_EXTREMES = {"min": "max", "max": "min"}


def instrument(file: str, source: str, numbers: Iterator[int]) -> tuple[str, list[Mutant]]:
    """Return the rewritten source and its mutants."""
    rewriter = _Rewriter(file, numbers)
    tree = ast.parse(source)
    rewriter.visit(tree)
    tree.body[1:1] = ast.parse(_HEADER).body  # after the docstring
    return ast.unparse(ast.fix_missing_locations(tree)), numbered(rewriter.mutants)


class _Rewriter(ast.NodeTransformer):
    def __init__(self, file: str, numbers: Iterator[int]) -> None:
        self.mutants: list[Mutant] = []
        self._file = file
        self._numbers = numbers
        self._function = ""  # the outermost function that is being visited

    def visit(self, node: ast.AST) -> ast.AST:
        """Rewrite a node, unless it is exempt."""
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            return self._function_definition(node)
        if not self._function:
            return self.generic_visit(node)
        if isinstance(node, ast.Assert | ast.JoinedStr) or _only_reports(node):
            return node
        if isinstance(node, ast.stmt):
            return self._statement(node)
        if isinstance(node, ast.expr):
            return self._expression(node)
        return self._children(node)

    def _function_definition(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> ast.AST:
        outer = self._function
        if not _REPORTING_FUNCTION.match(node.name):
            self._function = outer or node.name
            node.body = list(map(self._rewrite, node.body))
            self._function = outer
        return node

    def _rewrite(self, node: N) -> N:
        return self.visit(node)  # type: ignore[return-value]  # a statement stays a statement, and so on

    def _children(self, node: N) -> N:
        """Rewrite the children of a node, including any that it uses as conditions."""
        match node:
            case ast.If(test=test) | ast.While(test=test) | ast.IfExp(test=test):
                node.test = ast.Constant(None)
                self.generic_visit(node)
                node.test = self._condition(test)
            case ast.match_case(guard=guard) if guard:
                node.guard = self._condition(guard)
                node.body = list(map(self._rewrite, node.body))
            case ast.comprehension():
                node.iter = self._rewrite(node.iter)
                node.ifs = list(map(self._condition, node.ifs))
            case ast.keyword(arg=name, value=ast.Constant(value=bool())):
                node.value = self._flip(node.value, f"flip {name}=")
            case ast.Return(value=ast.Constant(value=bool()) as value):
                node.value = self._flip(value, "flip return ")
            case ast.AnnAssign(value=ast.expr() as value):
                node.value = self._rewrite(value)
            case ast.Raise() | ast.pattern():
                pass
            case _:
                self.generic_visit(node)
        return node

    def _statement(self, node: ast.stmt) -> ast.stmt:
        match node:
            # Removing the only statement of a branch is the same as forcing its condition.
            case ast.If(body=[*reports, only], orelse=[]) if all(map(_only_reports, reports)) and _is_removable(only):
                node.test = self._condition(node.test)
                node.body = [*reports, self._children(only)]
                return node
        if not _is_removable(node) or (self._function == "__init__" and isinstance(node, ast.Assign)):
            return self._children(node)
        is_on = _call("is_on", self._add(node, f"remove {_quote(node)}"))
        return ast.If(ast.UnaryOp(ast.Not(), is_on), [self._children(node)], [])

    def _expression(self, node: ast.expr) -> ast.expr:
        match node:
            case ast.Compare() | ast.BoolOp():
                return self._condition(node, is_value=True)
            case ast.BinOp(op=operator) if type(operator) in _OPERATORS and _is_arithmetic(node):
                original, changed = _OPERATORS[type(operator)]
                number = self._add(node, f"{changed} in {_quote(node)}")
                function = _call("pick", number, _operator(original), _operator(changed))
                return ast.Call(function, [self._rewrite(node.left), self._rewrite(node.right)], [])
            case ast.Call(func=ast.Name(id=name)) if name in _EXTREMES:
                return self._extreme(node, name)
            case ast.Name(id="BaseException"):
                return _call("pick", self._add(node, "Exception for BaseException"), node, ast.Name("Exception"))
        return self._children(node)

    def _extreme(self, node: ast.Call, name: str) -> ast.expr:
        """Add the mutants of a call of `min()` or `max()`."""
        number = self._add(node, f"{_EXTREMES[name]} in {_quote(node)}")
        function = _call("pick", number, node.func, ast.Name(_EXTREMES[name]))
        for index, operand in enumerate(node.args):
            kept = _quote(operand) if len(node.args) > 1 else "the first"
            number = self._add(node, f"only {kept} of {_quote(node)}")
            function = _call("keep_operand", number, function, ast.Constant(index))
        self._children(node)
        node.func = function
        return node

    def _condition(
        self, node: ast.expr, truths: Collection[bool] = (True, False), *, is_value: bool = False
    ) -> ast.expr:
        """Add a mutant for each of `truths`. `is_value` means that the result may be used as more than a condition."""
        if isinstance(node, ast.Constant):
            return node
        if isinstance(node, ast.BoolOp):
            # Each operand is left out in turn, which is a smaller change than forcing all of them in that direction.
            neutral = isinstance(node.op, ast.And)
            truths = set(truths) - {neutral, is_value or neutral}
        numbers = {truth: self._add(node, f"{truth} for {_quote(node)}") for truth in sorted(truths)}
        node = self._inside_condition(node)
        for truth, number in numbers.items():
            node = _call("force", number, node, ast.Constant(truth))
        return node

    def _inside_condition(self, node: ast.expr) -> ast.expr:
        match node:
            case ast.BoolOp():
                node.values = [self._condition(value, [isinstance(node.op, ast.And)]) for value in node.values]
                return node
            case ast.UnaryOp(op=ast.Not()):
                node.operand = self._inside_condition(node.operand)
                return node
            case ast.Compare(ops=[operator], comparators=[right]) if type(operator) in _COMPARISONS:
                if not _TIME.search(ast.unparse(node)):
                    number = self._add(node, f"boundary of {_quote(node)}")
                    comparison = _operator(_COMPARISONS[type(operator)])
                    return _call("compare", number, comparison, self._rewrite(node.left), self._rewrite(right))
        return self._children(node) if isinstance(node, ast.Compare) else self._rewrite(node)

    def _flip(self, node: ast.expr, prefix: str) -> ast.expr:
        return _call("pick", self._add(node, prefix + _quote(node)), node, ast.UnaryOp(ast.Not(), node))

    def _add(self, node: ast.expr | ast.stmt, description: str) -> ast.expr:
        """Add a mutant, and return the number of its switch."""
        number = next(self._numbers)
        self.mutants.append(Mutant(self._file, node.lineno, self._function, description, number))
        return ast.Constant(number)


def _only_reports(node: ast.AST) -> bool:
    if isinstance(node, ast.If):
        return all(map(_only_reports, node.body + node.orelse))
    return isinstance(node, ast.stmt) and bool(_REPORTING_STATEMENT.match(ast.unparse(node)))


def _is_removable(node: ast.stmt) -> bool:
    match node:
        case ast.Expr(value=ast.Call() | ast.Await()) | ast.Assign(targets=[ast.Attribute() | ast.Subscript(), *_]):
            return True
        case ast.Return(value=None):
            return True
    return isinstance(node, ast.AugAssign | ast.Raise | ast.Break | ast.Continue | ast.Delete)


def _is_arithmetic(node: ast.BinOp) -> bool:
    """Return False if an operand is plainly a string or a collection."""
    return not re.search(r"""^[\[{'"]|[\]}'"]$|\.keys\(\)""", ast.unparse(node))


def _quote(node: ast.AST) -> str:
    return ast.unparse(node).replace("self.", "")[:70].rstrip()


def _call(function: str, *args: ast.expr) -> ast.expr:
    return ast.Call(ast.Attribute(ast.Name("_switches"), function), list(args), [])


def _operator(name: str) -> ast.expr:
    return ast.Attribute(ast.Name("_operator"), name)
