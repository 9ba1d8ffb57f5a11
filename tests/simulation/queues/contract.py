"""All rules of a queue's history. A rule is a function that yields a text for each breach."""

from tests.simulation.queues.rules import liveness, safety, special, waste

RULES = {each.__name__: each for each in (*safety.RULES, *liveness.RULES, *waste.RULES, *special.RULES)}


def breaches_of(history):
    """Return the breaches of each rule that has any."""
    return {name: texts for name, rule in RULES.items() if (texts := list(rule(history)))}


def account_of(history, breaches):
    """Describe a run for whoever examines it."""
    lines = [f"{history.plan}: {len(history.jobs)} jobs until {history.ended_s:.0f} s"]
    lines += [f"    {name}, {len(texts)} times: {texts[0]}" for name, texts in breaches.items()]
    if breaches:
        lines += [f"    {each}" for each in history.faults]
    return "\n".join(lines)
