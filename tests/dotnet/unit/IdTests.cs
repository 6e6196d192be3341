using System.Collections.Generic;

namespace ZmqAgents.Tests
{
    internal static class IdTests
    {
        public static void AgentIdsAreComparedByValue()
        {
            Expect.Equal(true, new AgentId("cart", "ann") == new AgentId("cart", "ann"));
            Expect.Equal(true, new AgentId("cart", "ann") != new AgentId("cart", "bob"));
            Expect.Equal(true, null != new AgentId("cart"));
            Expect.Equal(1, new HashSet<AgentId> { new AgentId("cart", null), new AgentId("cart", "") }.Count);
        }

        public static void TopicIdsAreComparedByValue()
        {
            Expect.Equal(true, new TopicId("news", "ann") == new TopicId("news", "ann"));
            Expect.Equal(true, new TopicId("a/b", "c") != new TopicId("a", "b/c"));
            Expect.Equal(true, new TopicId("news") != null);
            Expect.Equal(1, new HashSet<TopicId> { new TopicId("news"), new TopicId("news") }.Count);
        }
    }
}
