"""Keeps both simulations from passing because their own steps did nothing."""


def refuse_wrong_argument(error):
    """Fail the seed for an error that no fault explains. It can also be a Dep2pError, which programs retry."""
    if isinstance(error, ValueError):
        raise AssertionError(f"a step of the simulation has a wrong argument: {error}") from error


def print_effects(planned, effective):
    """Print the kinds of faults of a sweep. Both counters have the number of seeds for each kind."""
    if planned:
        counts = (f"{kind} {effective[kind]}/{count}" for kind, count in sorted(planned.items()))
        print("Seeds in which a fault took effect, of those that planned it:", ", ".join(counts))
    if idle := sorted(planned.keys() - effective.keys()):
        print("Faults that never took effect:", *idle)
