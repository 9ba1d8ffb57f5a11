"""Plants small faults in source files, one at a time and only in memory, and lists those that no fast test notices."""

import argparse
import sys
from functools import cache, partial
from itertools import accumulate, islice
from pathlib import Path

import pytest

from tests.mutation.deletions import deletions_of
from tests.mutation.forked_runs import ForkedRuns
from tests.mutation.loaded_code import LoadedCode, module_of
from tests.mutation.mutants import Mutant, shuffled_mutants

CORE = [
    "protocols/wire/frame.py",
    "protocols/realm/handshake.py",
    "protocols/messaging/request.py",
    "gossipsub/mesh/mesh.py",
    "protocols/delivery/sender.py",
    "protocols/delivery/settlement.py",
]
FAST = "not real and not interop and not fuzz and not spark and not long"


class MutationRun:
    """A plugin of pytest that takes the place of its loop over the tests."""

    def __init__(self, mutants, budget_s):
        self._mutants = mutants
        self._budget_s = budget_s

    def pytest_sessionstart(self):
        """Nobody reads a mutant's failing example, so Hypothesis need not shrink it."""
        from hypothesis import Phase, settings  # pytest must import its plugins first

        settings.register_profile("mutation", settings.default, phases=[Phase.explicit, Phase.generate])
        settings.load_profile("mutation")

    def pytest_runtestloop(self, session):
        if session.testsfailed or not session.items:
            return None  # pytest reports why
        modules = {each.path: module_of(each.path) for each in self._mutants}
        code, runs = LoadedCode(modules.values()), ForkedRuns(session)
        tests = runs.survey(lambda report: [code.watch(each, report) for each in modules.values()])
        if failed := runs.items.keys() - {each.name for each in tests}:
            pytest.exit(f"{min(failed)} fails without a mutant: fix it first", 1)
        tests.sort(key=lambda each: each.cpu_s)

        @cache
        def passes_alone(name):
            return not runs.first_failure([each for each in tests if each.name == name], lambda: None)

        caught = 0
        for mutant in sorted(self._mutants):
            module, source = modules[mutant.path], mutant.source()
            covering = [each for each in tests if (module.__name__, mutant.statement) in each.reached]
            chosen = self._within_budget(covering)
            if failed := runs.first_failure(chosen, partial(code.replace, module, source)):
                if not passes_alone(failed):
                    pytest.exit(f"{failed} fails without a mutant when it runs alone: fix it first", 1)
                caught += 1
            else:
                print(f"{mutant.path}:{mutant.line} survived {len(chosen)} of the {len(covering)} tests that reach it")
                for sign, text in (("-", Path(mutant.path).read_text()), ("+", source)):
                    print(f"  {sign} {text.splitlines()[mutant.line - 1].strip()}", flush=True)
        print(f"The tests caught {caught} of {len(self._mutants)} mutants.")
        return True

    def _within_budget(self, tests):
        starts_s = accumulate((each.cpu_s for each in tests), initial=0)
        return [each for each, start_s in zip(tests, starts_s, strict=False) if start_s < self._budget_s]


def mirror_of(path):
    """Return the folder of tests that is nearest to a source file."""
    place = path.removeprefix("dep2p/")
    return next(str(each) for each in Path("tests", place).parents if each.is_dir())


def drawn(options):
    possible = shuffled_mutants(options.files, options.seed)
    mutants = list(islice(filter(Mutant.is_valid, possible), options.skip, options.skip + options.mutants))
    print(f"Seed {options.seed} draws {len(mutants)} of {len(possible)} mutants.", flush=True)
    return mutants


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("files", nargs="*", default=CORE, help="source files; by default the protocols' core")
    parser.add_argument("--tests", nargs="+", help="files or folders; by default those that mirror the source files")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--mutants", type=int, default=300, help="how many to draw (300)")
    parser.add_argument("--skip", type=int, default=0, help="leave out the seed's first mutants, to get fresh ones")
    parser.add_argument("--seconds", type=float, default=3, help="CPU seconds of tests for each mutant (3)")
    parser.add_argument("--delete", action="store_true", help="delete each statement in turn, instead of drawing")
    parser.add_argument("--only", nargs="+", metavar="FILE[:LINE]", help="run only these of the drawn mutants")
    options = parser.parse_args()
    for each in options.files:
        if Path(each).is_absolute() or Path(each).suffix != ".py" or not Path(each).is_file():
            parser.error(f"{each} is not the path of a Python file from the project's root")
    mutants = [each for path in options.files for each in deletions_of(path)] if options.delete else drawn(options)
    if options.only:
        mutants = [each for each in mutants if {each.path, f"{each.path}:{each.line}"} & {*options.only}]
    if not mutants:
        parser.error("no mutant is left: only the bodies of functions are mutated")
    tests = options.tests or sorted({mirror_of(each.path) for each in mutants})
    quiet = ["-qq", "--tb=no", "-o", "console_output_style=classic", "-p", "no:cacheprovider"]
    return pytest.main([*quiet, "--timeout=0", "-m", FAST, *tests], [MutationRun(mutants, options.seconds)])


if __name__ == "__main__":
    sys.exit(main())
