namespace ZmqAgents.Bench
{
    public class Ask
    {
        public string Text { get; set; }
    }

    public class Answer
    {
        public string Text { get; set; }
    }
}
