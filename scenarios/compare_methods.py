"""Draws default gossip, AD-PSGD and FedAvg on two graphs; needs pandas and matplotlib."""

from matplotlib.figure import Figure

from p2pfl import Scenario


def draw(nodes: int = 10, seconds: float = 2) -> Figure:
    """All methods have the task's learning rate; `benchmarks/baselines.py` tunes each."""
    figure = Figure(figsize=(9, 3.6), layout="constrained")
    panels = figure.subplots(1, 2, sharey=True)
    for axes, graph in zip(panels, ("ring", "exponential"), strict=True):
        for preset, name in (("ad-psgd", "AD-PSGD"), ("default", "p2pfl")):
            scenario = Scenario(
                nodes=nodes,
                topology=graph,
                task={"name": "digits-numpy", "partition": "classes:2"},
                node={"preset": preset},
                duration={"seconds": seconds},
                measure={"model": "own", "fedavg": preset == "default", "samples": 20},
            )
            curves = scenario.run(seed=0).frame()
            sent = f"{curves.sent_bytes.iloc[-1] / 1e6:.0f} MB"
            axes.plot(curves.seconds, curves.mean_accuracy, label=f"{name}, {sent}")
        axes.plot(curves.seconds, curves.fedavg_accuracy, "k:", label="FedAvg, p2pfl's bytes")
        axes.set(title=f"{graph}, {nodes} nodes with two classes each", xlabel="seconds")
        axes.legend(loc="lower right", frameon=False)
    panels[0].set(ylabel="accuracy of the nodes' own models", ylim=(0, 1))
    return figure


if __name__ == "__main__":
    draw().savefig("methods.png", dpi=120)
