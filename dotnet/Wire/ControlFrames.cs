namespace ZmqAgents.Wire
{
    /// <summary>Begins a handshake, and carries the sender's record.</summary>
    internal sealed class Hello : Frame
    {
        public long Lowest;
        public long Highest;
        public string Cluster = "";
        public long KnownSession;

        public override int Kind => 1;

        public override void Describe(Fields fields)
        {
            fields.Uint(ref Lowest);
            fields.Uint(ref Highest);
            fields.Text(ref Cluster);
            fields.Uint(ref KnownSession);
            fields.Payload(ref Payload);
        }
    }

    /// <summary>The response to HELLO.</summary>
    internal sealed class Welcome : Frame
    {
        public long Version;
        public string Cluster = "";
        public long KnownSession;

        public override int Kind => 2;

        public override void Describe(Fields fields)
        {
            fields.Uint(ref Version);
            fields.Text(ref Cluster);
            fields.Uint(ref KnownSession);
            fields.Payload(ref Payload);
        }
    }

    /// <summary>Carries only the acknowledgement in its header.</summary>
    internal sealed class Ack : Frame
    {
        public bool Gap;

        public override int Kind => 3;

        public override void Describe(Fields fields)
        {
            fields.Flag(ref Gap);
        }
    }

    internal sealed class Ping : Frame
    {
        public long Token;
        public long Last;

        public override int Kind => 4;

        public override void Describe(Fields fields)
        {
            fields.Uint(ref Token);
            fields.Uint(ref Last);
        }
    }

    internal sealed class Pong : Frame
    {
        public long Token;

        public override int Kind => 5;

        public override void Describe(Fields fields)
        {
            fields.Uint(ref Token);
        }
    }

    /// <summary>Ends a session.</summary>
    internal sealed class Bye : Frame
    {
        public long Code;
        public string Text = "";

        public override int Kind => 6;

        public override void Describe(Fields fields)
        {
            fields.Uint(ref Code);
            fields.Text(ref Text);
        }
    }

    /// <summary>Requests the entries that are newer than the sender's.</summary>
    internal sealed class SyncPull : Frame
    {
        public long Token;
        public VersionEntry[] Entries;

        public override int Kind => 7;

        public override void Describe(Fields fields)
        {
            fields.Uint(ref Token);
            fields.Versions(ref Entries, withDead: true);
        }
    }

    /// <summary>Carries records and dead marks.</summary>
    internal sealed class SyncPush : Frame
    {
        public long Token;
        public bool Last;
        public VersionEntry[] Dead;

        public override int Kind => 8;

        public override void Describe(Fields fields)
        {
            fields.Uint(ref Token);
            fields.Flag(ref Last);
            fields.Versions(ref Dead, withDead: false);
            fields.Payload(ref Payload);
        }
    }

    internal sealed class Probe : Frame
    {
        public long Token;
        public NodeId Node;

        public override int Kind => 9;

        public override void Describe(Fields fields)
        {
            fields.Uint(ref Token);
            fields.Node(ref Node);
        }
    }

    internal sealed class Probed : Frame
    {
        public long Token;
        public NodeId Node;
        public bool Connected;

        public override int Kind => 10;

        public override void Describe(Fields fields)
        {
            fields.Uint(ref Token);
            fields.Node(ref Node);
            fields.Flag(ref Connected);
        }
    }

    /// <summary>Asks a forwarder to relay for the sender (SPEC.md section 12).</summary>
    internal sealed class Attach : Frame
    {
        public long Lowest;
        public long Highest;
        public string Cluster = "";
        public long Token;

        public override int Kind => 11;

        public override void Describe(Fields fields)
        {
            fields.Uint(ref Lowest);
            fields.Uint(ref Highest);
            fields.Text(ref Cluster);
            fields.Uint(ref Token);
        }
    }

    /// <summary>Lists the nodes that are attached to a forwarder.</summary>
    internal sealed class Roster : Frame
    {
        public long Token;
        public bool Whole;
        public bool Last;
        public NodeId[] Attached;
        public NodeId[] Gone;

        public override int Kind => 12;

        public override void Describe(Fields fields)
        {
            fields.Uint(ref Token);
            fields.Flag(ref Whole);
            fields.Flag(ref Last);
            fields.Nodes(ref Attached);
            fields.Nodes(ref Gone);
        }
    }

    internal sealed class Listen : Frame
    {
        public bool Whole;
        public NodeId[] Nodes;
        public NodeId[] Dropped;

        public override int Kind => 13;

        public override void Describe(Fields fields)
        {
            fields.Flag(ref Whole);
            fields.Nodes(ref Nodes);
            fields.Nodes(ref Dropped);
        }
    }

    /// <summary>Asks a node to dial the seeker, which can't dial it.</summary>
    internal sealed class Seek : Frame
    {
        public NodeId Node;
        public NodeId Seeker;

        public override int Kind => 14;

        public override void Describe(Fields fields)
        {
            fields.Node(ref Node);
            fields.Node(ref Seeker);
        }
    }
}
