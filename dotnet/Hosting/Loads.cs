using System.Collections.Generic;

namespace ZmqAgents.Hosting
{
    /// <summary>
    /// The agents that are loading an adopted state. Their messages wait, or the state would overwrite their effects.
    /// The exception is a call that the load itself waits for. Each load has a chain, by which such calls are known.
    /// </summary>
    internal sealed class Loads
    {
        private readonly Dictionary<long, Resident> _byChain = new Dictionary<long, Resident>();

        /// <summary>For each loading agent, the loading agents that hold a call of its load.</summary>
        private readonly Dictionary<Resident, HashSet<Resident>> _waitsFor =
            new Dictionary<Resident, HashSet<Resident>>();

        public void Begin(Resident resident, long chain)
        {
            resident.Stage = Stage.Loading;
            _byChain.Add(chain, resident);
            _waitsFor.Add(resident, new HashSet<Resident>());
        }

        public void End(Resident resident, long chain)
        {
            resident.Stage = Stage.Serving;
            _byChain.Remove(chain);
            _waitsFor.Remove(resident);
        }

        /// <summary>Whether a loading agent holds a message of that chain. It does, unless that deadlocks.</summary>
        public bool Holds(Resident resident, long? chain)
        {
            Resident caller;
            if (chain == null || !_byChain.TryGetValue(chain.Value, out caller))
            {
                return true;
            }
            if (Reaches(resident, caller, new HashSet<Resident>()))
            {
                return false;
            }
            _waitsFor[caller].Add(resident);
            return true;
        }

        private bool Reaches(Resident from, Resident to, HashSet<Resident> seen)
        {
            HashSet<Resident> awaited;
            if (from != to && seen.Add(from) && _waitsFor.TryGetValue(from, out awaited))
            {
                foreach (var next in awaited)
                {
                    if (Reaches(next, to, seen))
                    {
                        return true;
                    }
                }
            }
            return from == to;
        }
    }
}
