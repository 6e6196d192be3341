"""Scripted runs, each with an application or a load of its own. ``Simulator.run_scenario`` runs one.

The oracle watches a scenario as it does a plan. The scenario returns what else it has seen, and ``test_scenarios.py``
judges that. To see why one fails, pass ``is_traced=True`` and print the outcome's ``trace``.
"""
